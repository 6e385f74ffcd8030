import json,numpy as np
N=[r for r in json.load(open('runs.json')) if r['plan']==2]
Y=lambda r,m:np.array(r['curves'][m]['y'])
S=[r for r in N if r['arm']=='wd1'];I=[int(np.argmax(Y(r,'test_accuracy')>=.95)) for r in S]
o={'step95':np.mean([50*(i+1) for i in I]),'norm95':np.mean([Y(r,'weight_norm')[i] for r,i in zip(S,I)]),'acc100':np.mean([Y(r,'test_accuracy')[1] for r in S]),'mindiff':min(np.diff(Y(r,'weight_norm')).min() for r in S)}
for a,k in(('wd0.1','a'),('wd0.3','b')):o['peak_'+k]=np.mean([50*(1+Y(r,'weight_norm').argmax()) for r in N if r['arm']==a])
print(json.dumps({k:float(v) for k,v in o.items()}))