import json,numpy as np
N=[r for r in json.load(open('runs.json')) if r['plan']==2]
P=json.load(open('past/runs.json'));O=[r for r in P if r['plan']==3]
o={}
Y=lambda r,m:np.array(r['curves'][m]['y'])
for p,R in(('w',N),('c',O)):
 for a in sorted({r['arm'] for r in R}):
  S=[r for r in R if r['arm']==a];k=p+'_'+a[2:].replace('-','m').replace('.','p')
  t=[Y(r,'test_accuracy')[-1] for r in S]
  if p=='c':
   o[k+'_test']=np.mean(t);o[k+'_sd']=np.std(t,ddof=1);o[k+'_train']=np.mean([Y(r,'train_accuracy')[-1] for r in S]);o[k+'_norm']=np.mean([Y(r,'weight_norm')[-1] for r in S])
  if all(Y(r,'test_accuracy').max()>=.5 for r in S):
   I=[int(np.argmax(Y(r,'test_accuracy')>=.5)) for r in S];o[k+'_on']=np.mean([50*(i+1) for i in I])
   o[k+'_rising']=sum(int(Y(r,'weight_norm')[i]>Y(r,'weight_norm')[i-1]) for r,i in zip(S,I))
   o[k+'_norm100']=np.mean([Y(r,'weight_norm')[1] for r in S]);o[k+'_normon']=np.mean([Y(r,'weight_norm')[i] for r,i in zip(S,I)])
o['zero_diff']=max(float(abs(Y(a,m)-Y(b,m)).max()) for a in N for b in O if a['arm']==b['arm']=='wd0' and a['seed']==b['seed'] for m in('test_accuracy','train_accuracy','weight_norm'))
o['c_best']=max(Y(r,'test_accuracy')[-1] for r in O)
print(json.dumps({k:v if isinstance(v,int) else float(v) for k,v in o.items()}))