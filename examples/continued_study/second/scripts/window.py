import json,numpy as np,matplotlib.pyplot as plt
plt.rcParams.update({'font.size':8})
N=[r for r in json.load(open('runs.json')) if r['plan']==2]
O=[r for r in json.load(open('past/runs.json')) if r['plan']==3]
Y=lambda r,m:np.array(r['curves'][m]['y']);W=lambda r:r['config']['weight_decay']
f,A=plt.subplots(2,1,figsize=(6.4,3.9),sharex=True,height_ratios=[3,2]);Z=4e-12
for R,c,l,mk,win in((O,'#D55E00','Coupled decay (earlier runs)','s',(1e-8,1e-3)),(N,'#0072B2','AdamW (new runs)','o',(.1,5))):
 L=sorted({W(r) for r in R if W(r)>0})
 M=lambda m:[np.mean([Y(r,m)[-1] for r in R if W(r)==w]) for w in L]
 A[0].plot(L,M('test_accuracy'),c=c,label=l);A[0].plot(L,M('train_accuracy'),c=c,ls=':',lw=1)
 A[0].plot([W(r) or Z for r in R],[Y(r,'test_accuracy')[-1] for r in R],mk,c=c,ms=3.5 if mk=='s' else 2.8)
 G=[(W(r),50*(1+np.argmax(Y(r,'test_accuracy')>=.5))) for r in R if Y(r,'test_accuracy').max()>=.5]
 A[1].plot(*zip(*G),mk,c=c,ms=3);K=sorted({g[0] for g in G});A[1].plot(K,[np.mean([g[1] for g in G if g[0]==k]) for k in K],c=c)
 for a in A:a.axvspan(*win,color=c,alpha=.1,lw=0)
A[0].plot([],[],':',c='k',lw=1,label='Train accuracy');A[0].axhline(1/23,c='gray',lw=.7,ls='--',label='Chance')
A[0].set(xscale='log',ylabel='Final test accuracy',ylim=(0,1.05));A[1].set(ylabel='Onset (step)',xlabel='Weight decay $\\lambda$',ylim=(0,1500),xlim=(1.5e-12,70))
E=range(-10,2);A[1].set_xticks([Z]+[10.**e for e in E],['0']+['$10^{%d}$'%e for e in E]);A[1].minorticks_off()
for a,t in zip(A,'ab'):a.text(.008,.82,'(%s)'%t,transform=a.transAxes,weight='bold')
f.legend(loc='outside upper center',ncol=4,frameon=False,fontsize=8)